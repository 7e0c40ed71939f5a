"""Generators of scenarios. Each gets its dice and the name of its namespace, and yields the steps of one stage at a time.

A scenario must leave upstream no random choice that changes a fact. `hack/compare-controllers --noise` checks that.
"""
