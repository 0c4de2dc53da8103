"""The node as an operating system process: logging, memory, file descriptors, certificates, reloads and the service manager."""
