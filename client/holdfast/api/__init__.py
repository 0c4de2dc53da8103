"""The two clients that programs call: `asynchronous.py`, and `blocking/`, which runs that client on a thread."""
