"""Benchmarks of nodes that fail, or lack resources."""
