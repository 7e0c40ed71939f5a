"""Benchmarks of nodes that `hack/up --board` limits to the speed of a board."""
