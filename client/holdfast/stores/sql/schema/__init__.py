"""The store's tables, their creation and migration, and the statements that all databases share. Begin with `tables.py`."""
