"""What is asked of the lock table and of its naive model (`holdfast_jepsen.model.reference`), and the comparison of the two.

`drawing.py` is what is asked, `pair.py` the comparison.
"""
