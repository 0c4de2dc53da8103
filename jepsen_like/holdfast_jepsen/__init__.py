"""A Jepsen-style test harness that runs Holdfast under simulated or real faults and checks the recorded histories.

What to add to the harness:

* For an operation of the lock table: implement it in `model/reference/`, and generate it in `sim/table/operations.py`.
* For a size threshold of the product: add it to `sim/sizes.py`, because a simulated state never reaches the default value.
* For a rare situation: add a `Probe` to a module of `sim/reach/`, and a scenario if the default seeds miss the situation.
  All new safety logic needs one.
* For a fault: name it in `nemesis/schedule.py`, and inject it in `sim/nemesis/`. Count it only when it has an effect.
* For a workload: write the client in `workload/`, and register it in `workload/catalog.py`.
* For a safeguard: add a `Mutant` that disables it to `mutation/scoreboard/`, and run `holdfast-jepsen scoreboard NAME`.

Probes and mutants patch the product's functions by name, so search the harness when you rename a function. Modules and folders
are named in strings too: in `mutation/targets.py`, in `threads/workload.py`, and in the server's `stalls/calls.py`.
"""
