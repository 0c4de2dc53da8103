"""Tests of the commands and scripts that the Redis port serves."""
