"""The parts of hack/compare-api."""
