"""The test kit: the one place where tests start clusters and servers and wait for conditions.

* `requirements`: the fixtures that show what a test needs besides Python, and the failure when that is missing.
* `waiting`: `until` and `block_until`, the only polling waits.
* `cluster`: fixtures that construct clusters of real node processes.
* `nodes`: helpers for a running cluster: its leader, its readiness, grants over HTTP, and background load.
* `command`: runs the `holdfast` command, in this process or in a child.
* `postgres`, `redis`: server fixtures, and a PostgreSQL standby.
* `pgbouncer`, `rabbitmq`, `web_servers`: other servers. Their tests use the `external_programs` fixture.
* `providers`, `stripe_provider`: fake providers for `once` and `payment`, and a server around the mock of Stripe.
* `provider_examples`: loads the handlers of examples/providers.
* `django_projects`: writes the settings of a Django project, and runs its programs in a subprocess.
* `releases`: the source of the previous release.
* `proxy`: a TCP proxy that loses replies and cuts connections.
* `forking`, `mounts`: run test programs that fork, or that see a bind-mounted file.
* `scripted_node`: the metrics of a node, without a cluster.
"""
