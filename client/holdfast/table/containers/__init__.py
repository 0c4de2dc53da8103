"""Generic building blocks of the lock table, which know nothing about locks and keep every single update short."""
