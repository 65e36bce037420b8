"""Writes random typed values with the release in the directory that it is given, and prints the seed and the stored
bytes of each one that is read back unchanged, without a warning."""

import random
import runpy
import sys
import tempfile
import warnings
from contextlib import suppress
from pathlib import Path


def main():
    sys.path.insert(0, sys.argv[1])
    import replidict

    assert Path(replidict.__file__).is_relative_to(sys.argv[1])
    classes = runpy.run_path(str(Path(__file__).parents[1] / "support/random_classes.py"), run_name="__main__")
    warnings.simplefilter("error", UserWarning)
    options = replidict.Options(durability="process")
    with tempfile.TemporaryDirectory() as path, replidict.ReplicatedDict(path, options=options) as d:
        for seed in range(300):
            with suppress(Exception):  # the library, the view or the write has refused it
                kind, value = classes["random_case"](random.Random(seed))
                view = d.sub(f"{seed}/", type=kind)
                view["k"] = value
                if classes["content"](view["k"]) == classes["content"](value):
                    print(seed, d._core.keyspace.map.find(f"{seed}/k").value.hex())


if __name__ == "__main__":
    main()
