"""Counts the answers or scenarios that agree, are excused or differ."""

from collections import Counter, defaultdict

from comparison.intended import IntendedDifference

AGREE, INTENDED, OLDER_UPSTREAM, DIFFER = VERDICTS = ("agree", "intended", "older upstream", "differ")


class Report:
    def __init__(self, group_heading: str, count_heading: str) -> None:
        self.headings = [group_heading, count_heading]
        self.counts: defaultdict[str, Counter[str]] = defaultdict(Counter)
        self.excuse_counts: Counter[str] = Counter()

    def add(self, group: str, excuses: list[IntendedDifference | None]) -> str:
        """Counts one case and returns its verdict. `excuses` has an item for each difference of the case."""
        if None in excuses:
            verdict = DIFFER
        elif excuses:
            self.excuse_counts.update({excuse.reason for excuse in excuses if excuse})
            verdict = OLDER_UPSTREAM if all(excuse and excuse.upstream_before for excuse in excuses) else INTENDED
        else:
            verdict = AGREE
        self.counts[group][verdict] += 1
        return verdict

    def total(self) -> Counter[str]:
        return sum(self.counts.values(), Counter[str]())

    def agreement(self) -> float:
        """The share of the cases that agree or are excused. It is 0 if nothing was compared."""
        total = self.total()
        return (total.total() - total[DIFFER]) / max(1, total.total())

    def format_excuses(self) -> str:
        """How many cases each entry has excused. A case can need several entries."""
        return "\n".join(f"{count:6} {reason}" for reason, count in self.excuse_counts.most_common())

    def format_table(self) -> str:
        rows = [[*self.headings, *VERDICTS, "agree", "with excused"]]
        for group, counts in [*sorted(self.counts.items()), ("all", self.total())]:
            shares = [f"{count / max(1, counts.total()):.2%}" for count in (counts[AGREE], counts.total() - counts[DIFFER])]
            rows.append([group, str(counts.total()), *(str(counts[verdict]) for verdict in VERDICTS), *shares])
        return "\n".join(f"{row[0]:16}" + "".join(f"{cell:>15}" for cell in row[1:]) for row in rows)
