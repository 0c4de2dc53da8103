"""Tests of the Redis port. This folder is a package so that its servers stop after its last test."""
