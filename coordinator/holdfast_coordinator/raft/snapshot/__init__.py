"""Creation, storage, transfer and installation of snapshots, and the detection and repair of damaged files."""
