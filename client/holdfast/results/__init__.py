"""The immutable values that client calls return, and the conversion of responses to these values and to exceptions."""
