"""The parts of hack/compare-ingress."""
