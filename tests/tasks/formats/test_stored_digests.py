"""Digests are stored, so this release must compute the same bytes as the previous one."""

import json
import os
import random
import subprocess
import sys

import pytest

from tests.samples import first_seed, repeats
from tests.system.support.releases import LAST, ROOT, source_of
from tests.waiting import HANG_TIMEOUT_S

pytestmark = [pytest.mark.system, pytest.mark.randomized]

PROGRAM = """
import json, sys
from z4sql.tasks.formats import terms

for payload in json.load(sys.stdin):
    print(terms.TermEncoder().encode(["ana"], payload.encode(), terms.MAX_WORK).hex())
"""
KEYS = ["a", "b", "args", "kwargs", "headers", "body", "properties", "content-type", "z4_class", "a:types"]
SCALARS = [
    *("0", "-0", "17", "-5", "9" * 200, "-" + "9" * 200, "9" * 201),
    *("1.50", "-0.0", "1e3", "1E999", "0." + "3" * 250, "NaN", "-Infinity"),
    *("true", "false", "null"),
    *('"Ana"', '"Søren"', '"1.5"', '""', '"a\\"b"', '"z4enc:1"', '"z4\\u0065nc:1"'),
    *('"[a"', '"2030-01-01T09:00:00+01:00[Europe/Paris]"'),
]
SPECIAL_PAYLOADS = [
    '{"content-type": "a", "properties": 1.5, "body": true, "headers": {"argsrepr": 7}}',
    *('{"a":' * depth + "1.5" + "}" * depth for depth in range(98, 104)),
    *('{"kwargs":{},"args":' + "[" * depth + "1" + "]" * depth + "}" for depth in range(98, 104)),
    *('{"a":[' + ",".join(map(str, range(count))) + "]}" for count in (60, 70, 256, 257)),
]


def generate_value(generator, depth):
    kind = generator.choices(["scalar", "object", "array"], [12, 3, 3])[0]
    if kind == "scalar" or depth == 3:
        return generator.choice(SCALARS)
    if kind == "array":
        items = [generate_value(generator, depth + 1) for _ in range(generator.randrange(3))]
        return f"[{','.join(items)}]"
    return generate_object(generator, depth + 1)


def generate_object(generator, depth):
    keys = generator.choices(KEYS, [20, 20, *[1] * 8], k=generator.randrange(4))
    members = [f'"{key}": {generate_value(generator, depth)}' for key in keys]
    return "{" + ",".join(members) + "}"


def compute_digests(source, payloads):
    output = subprocess.check_output(
        [sys.executable, "-P", "-c", PROGRAM],
        input=json.dumps(payloads),
        text=True,
        env=os.environ | {"PYTHONPATH": str(source)},
        timeout=HANG_TIMEOUT_S,
    )
    return dict(zip(payloads, output.splitlines(), strict=True))


def test_digests_equal_those_of_the_previous_release(tmp_path):
    generator = random.Random(first_seed())
    payloads = list(SPECIAL_PAYLOADS)
    for _ in range(repeats(20_000)):
        payloads.append(generate_object(generator, 0) + generator.choice(["", "", "", "\n", " x"]))

    expected = compute_digests(source_of(LAST, tmp_path), payloads)
    actual = compute_digests(ROOT, payloads)

    assert len(set(expected.values())) > 100
    assert [payload for payload in payloads if actual[payload] != expected[payload]] == []
