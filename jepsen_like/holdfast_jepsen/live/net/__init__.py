"""The networks between real nodes and clients, whose links a live run can cut or delay."""
