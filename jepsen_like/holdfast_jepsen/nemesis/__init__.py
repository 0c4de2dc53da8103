"""Fault schedules for simulated and live runs, generated from a seed."""
