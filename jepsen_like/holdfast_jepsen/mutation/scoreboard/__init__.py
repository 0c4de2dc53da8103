"""The scoreboard: named mutants that each plant a known bug in Holdfast, and how quickly the harness kills them."""
