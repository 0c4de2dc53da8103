"""Disk faults for real nodes: power cuts, slow or full disks, and flipped bits."""
