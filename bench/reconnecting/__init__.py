"""The pieces of bench/reconnect.py: one trial of a fleet, its verdict, the search over sizes, and the costs stated beside them."""
