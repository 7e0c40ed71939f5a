"""Counts the answers that agree, are excused or differ."""

from collections import Counter, defaultdict
from typing import TextIO

from comparison.answers import find_differences
from comparison.intended import IntendedDifference
from comparison.session import Recording

AGREE, INTENDED, OLDER_UPSTREAM, DIFFER = VERDICTS = ("agree", "intended", "older upstream", "differ")


class Report:
    def __init__(self, intended: list[IntendedDifference], details: TextIO) -> None:
        self.intended, self.details = intended, details
        self.counts: defaultdict[str, Counter[str]] = defaultdict(Counter)
        self.excuse_counts: Counter[str] = Counter()

    def add(self, kind: str, bramble: Recording, upstream: Recording) -> None:
        # A server has no answer in protobuf for an object that it refuses. The operation `create` compares such refusals.
        for operation, description in (key for key in upstream if key in bramble):
            request = f"{kind} {operation} {description}"
            differences = find_differences(bramble[operation, description], upstream[operation, description])
            excuses = [next((entry for entry in self.intended if entry.excuses(request, item)), None) for item in differences]
            if None in excuses:
                verdict = DIFFER
                differences = [item for item, excuse in zip(differences, excuses, strict=True) if not excuse]
            elif excuses:
                self.excuse_counts.update({excuse.reason for excuse in excuses if excuse})
                verdict = OLDER_UPSTREAM if any(excuse and excuse.upstream_before for excuse in excuses) else INTENDED
            else:
                verdict = AGREE
            self.counts[operation][verdict] += 1
            if differences:
                print(verdict, request, *differences, sep="\t", file=self.details)

    def total(self) -> Counter[str]:
        return sum(self.counts.values(), Counter[str]())

    def agreement(self) -> float:
        """The share of the answers that agree or are excused. It is 0 if nothing was compared."""
        total = self.total()
        return (total.total() - total[DIFFER]) / max(1, total.total())

    def format_excuses(self) -> str:
        """How many answers each entry has excused. An answer can need several entries."""
        return "\n".join(f"{count:6} {reason}" for reason, count in self.excuse_counts.most_common())

    def format_table(self) -> str:
        rows = [["operation", "answers", *VERDICTS, "agree", "with excused"]]
        for operation, counts in [*self.counts.items(), ("all", self.total())]:
            shares = [f"{count / max(1, counts.total()):.2%}" for count in (counts[AGREE], counts.total() - counts[DIFFER])]
            rows.append([operation, str(counts.total()), *(str(counts[verdict]) for verdict in VERDICTS), *shares])
        return "\n".join(f"{row[0]:16}" + "".join(f"{cell:>15}" for cell in row[1:]) for row in rows)
