"""The search for a size that fits, on memory that is given by a formula."""

import pytest

from wavelet.budget.sizing import Search, cut_evenly


def test_sizes_grow_by_four_up_to_all_samples():
    assert list(Search(2, 100).sizes()) == [2, 8, 32, 100]
    assert list(Search(2, 1).sizes()) == [1]


def test_a_search_ends_when_its_next_size_may_be_no_larger():
    search, sizes = Search(1, 100), []
    for size in search.sizes():
        sizes.append(size)
        search.limit_next(10)
    assert sizes == [1, 4, 10]


def test_the_line_goes_through_the_last_two_measurements_and_never_falls():
    search, estimates = Search(1, 100), []
    for size, peak in [(1, 30), (4, 60), (16, 50)]:
        search.note(size, peak)
        estimates.append(search.extrapolated(20))
    assert estimates == [30, 220, 50]


@pytest.mark.parametrize(
    ("total", "min_rows", "limit", "wanted"),
    [(10, 1, 10, [10]), (10, 1, 9, [5, 5]), (10, 1, 4, [3, 3, 4]), (3, 1, 0, [1, 1, 1]), (7, 2, 1, [2, 2, 3])],
)
def test_groups_are_about_equal_and_never_below_the_fewest_rows(total, min_rows, limit, wanted):
    samples = list(range(total))
    groups = cut_evenly(samples, min_rows, limit, bound=len, tightened=len)
    assert list(map(len, groups)) == wanted
    assert [sample for group in groups for sample in group] == samples
