"""The supervision of the program that `holdfast lock`, `holdfast elect` or `holdfast once` runs under a lock."""
