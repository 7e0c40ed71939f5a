"""The parts of hack/compare-controllers."""
