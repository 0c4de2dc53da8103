"""Tools that verify, restore and inspect backup files and the data directories of stopped nodes."""
