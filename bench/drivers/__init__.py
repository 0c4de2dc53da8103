"""The clients that generate the load of a benchmark."""
