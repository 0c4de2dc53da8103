"""The messages and advice about the state of a cluster, which nodes build and the commands of an operator read."""
