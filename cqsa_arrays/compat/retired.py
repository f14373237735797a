"""Released classes that the package no longer uses, for programs and pickles that name them."""

from ..system.errors import CqsaError


class CoverError(CqsaError):
    """A cover is wrong; ``pair`` is the first (query row, key) that it does not hold exactly once, if there is one."""

    def __init__(self, problem: str, pair: tuple[int, int] | None = None) -> None:
        self.problem, self.pair = problem, pair
        super().__init__(problem, pair)

    def __str__(self) -> str:
        return self.problem
