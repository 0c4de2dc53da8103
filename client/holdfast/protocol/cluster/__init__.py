"""The messages below `/v1/cluster`, which nodes build and the commands of an operator decode."""
