"""Benchmarks of the store, of images and of volumes."""
