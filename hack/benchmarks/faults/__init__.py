"""Benchmarks of nodes that fail, age, or lack resources."""
