"""The program behind `make machines`, which follows the manual on machines with a real systemd."""
