"""The node as an operating system process: logging, memory, file descriptors, certificates, reloads and the service manager.

Mistakes to avoid:
* Writing directly to the descriptor of standard error. If its reader has stopped, the write blocks the node. Use the log or
  `sys.stderr`, for which a thread writes (`background_output.py`).
* Assuming that a logged line is already written. `os._exit` loses the lines that the thread still has, and a test must wait for the
  line of a running node.
"""
