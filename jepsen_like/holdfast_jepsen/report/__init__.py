"""The HTML report of a run, with its verdict, its violations and a timeline."""
