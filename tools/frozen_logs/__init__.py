"""The frozen logs of tests/fixtures/formats: long logs of each format level, with what the release of that level made of them."""
