"""Work on backup files and on the data directory of a stopped node: verification, restore and inspection."""
