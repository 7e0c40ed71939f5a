"""Checks that nothing grows with the age of a cluster."""
