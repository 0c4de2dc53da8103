"""The tests of the server, in one folder for each of its packages."""
