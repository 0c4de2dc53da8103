"""The payment messages of the demo: reading a user's file, storing the messages, and delivering them to workers."""
