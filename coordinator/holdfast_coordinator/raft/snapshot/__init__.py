"""Creation, storage, transfer and installation of snapshots."""
