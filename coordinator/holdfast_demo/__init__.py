"""A payment demo that injects faults into `payment` handlers and reconciles the ledger with the provider's records.

`runner.run_demo` is the entry point. It leaves no process running, and returns 0 if all checks pass.

    handler, unsafe_handler         the safe handlers, which use `payment`, and the unsafe handlers
    provider/                       the simulated payment provider, its process and its client
    books                           the ledger, and the unfenced table that replaces it with `--without-fence`
    messages/                       the message file and the at-least-once queue
    worker, worker_process, link    a worker process and its connection to the director
    faults, injection               when handlers fail and messages are lost, and how
    runner, director                start the processes and cause the faults
    follow_up                       queues webhooks and reconcile, and finds the end of the run
    reconciliation                  compares the provider's books with the ledger
    state, output/                  the state of the run, its live display, its verdict and its report
"""
