"""Benchmarks of services, DNS and the ingress."""
