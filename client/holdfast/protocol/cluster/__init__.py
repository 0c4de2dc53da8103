"""Cluster status messages and troubleshooting advice. Nodes produce them, and operator commands such as `doctor` read them."""
