"""What hack/compare-api and hack/compare-controllers share."""
