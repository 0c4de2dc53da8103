"""The console tests. This folder is a package so that its package-scoped servers stop after its last test."""
