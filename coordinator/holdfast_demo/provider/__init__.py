"""The simulated payment provider of the demo: its books, its HTTP server and its client."""
