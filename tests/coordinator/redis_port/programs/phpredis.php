<?php
// phpredis: makes each call on a new connection, and prints what it returned or raised. Arguments: a port and the names of calls.

$calls = [
    'setnx' => fn ($r) => $r->setnx('php', 'me'),
    'set' => fn ($r) => $r->set('php', 'me', ['NX', 'EX' => 60]),
    'script' => fn ($r) => $r->eval("return redis.call('setnx', KEYS[1], 'me')", ['php'], 1),
    'pipeline' => fn ($r) => $r->pipeline()->setnx('php', 'me')->exec(),
    'name' => fn ($r) => $r->setnx('Smith ', 'me'),
    'name in script' => fn ($r) => $r->eval("return redis.pcall('setnx', KEYS[1], 'me')", ['Smith '], 1),
    'name in transaction' => fn ($r) => $r->multi()->setnx('Smith ', 'me')->exec(),
    'command' => fn ($r) => $r->sAdd('php', 'me'),
    'command in transaction' => fn ($r) => $r->multi()->sAdd('php', 'me')->exec(),
    'size' => fn ($r) => $r->set('php', str_repeat('v', 1 << 20)),
    'syntax' => fn ($r) => $r->rawCommand('SET', 'php', 'me', 'NX', 'XX'),
];
$results = [];
foreach (array_slice($argv, 2) as $name) {
    $redis = new Redis();
    $redis->connect('127.0.0.1', (int) $argv[1], 30, null, 0, 30);
    try {
        $results[$name] = $calls[$name]($redis);
    } catch (RedisException $error) {
        $results[$name] = 'raised ' . $error->getMessage();
    }
}
echo json_encode($results);
