"""Compares the recorded answers of the two servers."""

from typing import TextIO

from comparison.api.answers import find_differences
from comparison.api.session import Recording
from comparison.intended import IntendedDifference, find_excuses
from comparison.report import Report


class AnswerReport(Report):
    def __init__(self, intended: list[IntendedDifference], details: TextIO) -> None:
        super().__init__("operation", "answers")
        self.intended, self.details = intended, details

    def add_recordings(self, kind: str, bramble: Recording, upstream: Recording) -> None:
        # A server has no answer in protobuf for an object that it refuses. The operation `create` compares such refusals.
        for operation, description in (key for key in upstream if key in bramble):
            request = f"{kind} {operation} {description}"
            differences = find_differences(bramble[operation, description], upstream[operation, description])
            excuses = find_excuses(self.intended, request, differences)
            verdict = self.add(operation, excuses)
            unexcused = [item for item, excuse in zip(differences, excuses, strict=True) if not excuse]
            if differences:
                print(verdict, request, *(unexcused or differences), sep="\t", file=self.details)
