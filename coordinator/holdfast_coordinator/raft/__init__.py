"""The replicated log: Raft, built on pysyncobj 0.3.17.

The numbers D1 to D37 in this package refer to pysyncobj's deviations from Raft, listed in docs/internals/engine.md. The
host is the application that uses the log (`ports.Host`).

Holdfast's corrections are called the shield. They are safe because a vote or an acknowledgement leaves only once it is durable
(`core/write_pipeline.py`), and because the filters only drop, delay, repeat, split or weaken messages, as any network may. Two
operations do more, and give their own reasons: `Replica.adopt_term` and `Election.resume_leading_if_quorum_responds`. A node stops
if it cannot write or recover its journal or vote, or if a message contradicts a committed entry.

Mistakes to avoid:
* Treating the journal in memory as durable. A thread writes it, so its last index is ahead of the disk, and the applied index can
  be too. A power cut would then take back what the node has promised. Whatever a node stores or tells a peer about its log must
  stop at `Journal.durable_index` (`core/write_pipeline.py`).
* Identifying a process by the id of its data directory. A cloned machine has the same id, and could displace the original. Record
  nothing from a handshake while another process of that name is live. But do not wait for the old connection to close, or a
  restarted node would stay out long enough for locks to be lost. A missed keepalive is enough (`transport/peer_network.py`).
* Letting the repair of a damaged node wait for a commit. The quorum may need the very node that waits, so the commit would never
  come. Every wait for a later snapshot needs another way to end (`snapshot/repair.py`).
* Logging, importing or reading RocksDB in code that the capture of a snapshot calls. It runs in a fork without the node's other
  threads, and hangs on any mutex that one of them held (`snapshot/forking.py`).
"""
