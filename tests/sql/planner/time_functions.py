"""Hypothesis strategies for the monotonic functions of a timestamp that the planner supports."""

from functools import cache

from hypothesis import strategies as st

ZONES = (
    "UTC",
    "Europe/Berlin",
    "America/New_York",
    "Asia/Kolkata",
    "+05:45",
    "-03:00",
    "Australia/Lord_Howe",
)
FORMATS = (
    *("%Y-%m-%d", "%Y-%m", "%Y%m%d", "%Y", "%Y-%m-%d %H:%i:%s", "%Y-%m-01", "%Y/%m/%d %T", "%Y%j"),
    *("%x-W%v", "%Y-%m-%dT%H:%i", "%Y%m%d%H", "%Y.%m.%d", "%Y-%m-%d %H:%i:%s.%f", "%x%v"),
)
UNITS = ("MICROSECOND", "SECOND", "MINUTE", "HOUR", "DAY", "WEEK", "MONTH", "QUARTER", "YEAR")


def written(forms: tuple[str, ...], **parts: st.SearchStrategy[object]) -> st.SearchStrategy[str]:
    """Return a strategy that picks one of the templates ``forms`` and fills it from ``parts``."""

    @cache
    def filled(form: str) -> st.SearchStrategy[str]:
        used = {name: part for name, part in parts.items() if f"{{{name}}}" in form}
        return st.fixed_dictionaries(used).map(lambda values: form.format(**values))

    return st.sampled_from(forms).flatmap(filled)


@cache
def times(column: str, moments: st.SearchStrategy[str]) -> st.SearchStrategy[str]:
    """Return a strategy for date and datetime expressions that are monotonic in ``column``.

    ``moments`` generates the timestamp constants, as strings.
    """
    zones, units, few = st.sampled_from(ZONES), st.sampled_from(UNITS), st.integers(-40, 40)

    def further(t: st.SearchStrategy[str]) -> st.SearchStrategy[str]:
        return written(
            (
                *("DATE({t})", "TIMESTAMP({t})", "TIMESTAMP({t}, '10:30:00')", "LAST_DAY({t})"),
                *("CAST({t} AS DATE)", "CAST({t} AS DATETIME)", "CAST({t} AS DATETIME(3))"),
                *("CONVERT_TZ({t}, '{z}', '{other}')", "CONVERT_TZ({t}, '{z}', '{other}')"),
                *("({t} + INTERVAL {n} {u})", "({t} - INTERVAL {n} {u})", "(INTERVAL {n} {u} + {t})"),
                *("DATE_ADD({t}, INTERVAL {n} {u})", "DATE_SUB({t}, INTERVAL {n} {u})"),
                *("ADDDATE({t}, {n})", "SUBDATE({t}, {n})", "TIMESTAMPADD({u}, {n}, {t})"),
                *("ADDTIME({t}, '01:30:00')", "SUBTIME({t}, '25:00:00')"),
                *("({t} - INTERVAL WEEKDAY({t}) DAY)", "DATE_SUB({t}, INTERVAL DAYOFWEEK({t}) - 1 DAY)"),
                *("DATE_SUB({t}, INTERVAL DAYOFMONTH({t}) - 1 DAY)", "SUBDATE({t}, DAYOFYEAR({t}) - 1)"),
                "(DATE({t}) + INTERVAL HOUR({t}) HOUR + INTERVAL MINUTE({t}) MINUTE)",
                "({t} - INTERVAL SECOND({t}) SECOND)",
                "(MAKEDATE(YEAR({t}), 1) + INTERVAL QUARTER({t}) QUARTER - INTERVAL 1 QUARTER)",
                *("MAKEDATE(YEAR({t}), 60)", "FROM_DAYS(TO_DAYS({t}))"),
                *("FROM_UNIXTIME(UNIX_TIMESTAMP({t}) DIV 300 * 300)", "FROM_UNIXTIME(UNIX_TIMESTAMP({t}))"),
                "STR_TO_DATE(DATE_FORMAT({t}, '%Y-%m-01'), '%Y-%m-%d')",
                "STR_TO_DATE(CONCAT(DATE_FORMAT({t}, '%Y-%m'), '-01'), '%Y-%m-%d')",
                "CAST(DATE_FORMAT({t}, '%Y-%m-%d %H:00:00') AS DATETIME)",
                *("GREATEST({t}, TIMESTAMP '{m}')", "LEAST({t}, TIMESTAMP '{m}')"),
            ),
            t=t, z=zones, other=zones, u=units, n=few, m=moments,
        )  # fmt: skip

    return st.recursive(st.just(column), further, max_leaves=3)


@cache
def numbers(column: str, moments: st.SearchStrategy[str]) -> st.SearchStrategy[str]:
    """Return a strategy for numeric expressions that increase or decrease with ``column``."""
    units = st.sampled_from(UNITS)
    first = written(
        (
            *("YEAR({t})", "EXTRACT(YEAR FROM {t})", "EXTRACT(YEAR_MONTH FROM {t})", "TO_SECONDS({t})"),
            *("YEARWEEK({t})", "YEARWEEK({t}, {mode})", "TO_DAYS({t})", "UNIX_TIMESTAMP({t})", "({t} + 0)"),
            *("DATEDIFF({t}, '{m}')", "DATEDIFF('{m}', {t})", "TIMESTAMPDIFF({u}, {t}, '{m}')"),
            *("TIMESTAMPDIFF({u}, '{m}', {t})", "TIME_TO_SEC(TIMEDIFF({t}, TIMESTAMP '{m}'))"),
            *("(YEAR({t}) * 100 + MONTH({t}))", "(YEAR({t}) * 53 + WEEK({t}, {mode}))"),
            *("(YEAR({t}) * 4 + EXTRACT(QUARTER FROM {t}))", "CAST({t} AS UNSIGNED)", "CAST({t} AS SIGNED)"),
            *("CAST(DATE_FORMAT({t}, '%Y%m%d') AS UNSIGNED)", "(LEFT({t}, 4) + 0)"),
            "PERIOD_DIFF(EXTRACT(YEAR_MONTH FROM {t}), 202201)",
        ),
        t=times(column, moments), m=moments, u=units, mode=st.integers(0, 7),
    )  # fmt: skip
    return st.recursive(
        first,
        lambda n: written(
            (
                *("({n} + {k})", "({n} - {k})", "({k} - {n})", "({n} * {k})", "({n} / {k})", "({n} DIV {k})"),
                *("FLOOR({n} / {k})", "CEIL({n} / 60)", "CEILING({n})", "ROUND({n}, -1)", "TRUNCATE({n}, 0)"),
                *("SIGN({n})", "(-{n})", "CAST({n} AS DECIMAL(20, 2))", "({n} * 1000)"),
            ),
            n=n,
            k=st.sampled_from([1, 7, 60, 1000, -3, 0.5]),
        ),
        max_leaves=2,
    )


@cache
def texts(column: str, moments: st.SearchStrategy[str]) -> st.SearchStrategy[str]:
    """Return a strategy for string expressions that sort in the same order as ``column``."""
    return written(
        (
            *(
                "DATE_FORMAT({t}, '{f}')",
                "DATE_FORMAT({t}, '{f}')",
                "LEFT({t}, {n})",
                "SUBSTRING({t}, 1, {n})",
            ),
            *("MID({t}, 1, {n})", "SUBSTRING_INDEX({t}, ' ', 1)", "SUBSTRING_INDEX({t}, '-', 2)"),
            *(
                "CONCAT({t}, '')",
                "CONCAT(DATE({t}), ' x')",
                "REPLACE(DATE({t}), '-', '')",
                "LOWER(DATE({t}))",
            ),
            *("UPPER({t})", "TRIM({t})", "CAST({t} AS CHAR)", "CAST({t} AS CHAR({n}))", "CONVERT({t}, CHAR)"),
            *("FROM_UNIXTIME(UNIX_TIMESTAMP({t}), '{f}')", "(DATE({t}) COLLATE utf8mb4_0900_bin)"),
        ),
        t=times(column, moments),
        f=st.sampled_from(FORMATS),
        n=st.integers(1, 19),
    )
