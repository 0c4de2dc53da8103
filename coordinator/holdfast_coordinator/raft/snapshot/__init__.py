"""Creation, storage, transfer and installation of snapshots, and the scrub and repair of damaged files."""
