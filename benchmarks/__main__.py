"""Run benchmarks, print their tables and publish their figures: `python -m benchmarks [names...]`."""

import argparse
import os
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path
from time import perf_counter

if not __package__:
    # `python benchmarks/` puts only this folder on the path. Put the repository first, so that this process imports
    # the same code as its children, which run there.
    sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from benchmarks.harness.benchmark import Benchmark
from benchmarks.harness.settings import PEERS, Settings, check_directory, present_peers
from benchmarks.harness.workload import FLAGS, add_flags, workload_of
from benchmarks.reports import page
from benchmarks.reports.machine import describe, file_system, heading
from benchmarks.reports.picture import FORMATS, draw
from benchmarks.reports.picture import missing as no_picture
from benchmarks.reports.progress import Progress
from benchmarks.reports.results import Caveat, Result, Row, Saved, Step, has_results, load, medians, save
from benchmarks.reports.terminal import labels_of
from benchmarks.suite import BENCHMARKS
from benchmarks.support.processes import ROOT, exit_on_signals

DESCRIPTION = "Measure how fast replidict is. Without names, this runs `latency` and `calls`, in about a minute."


def arguments(argv: Sequence[str] | None) -> argparse.Namespace:
    names = [each.name for each in BENCHMARKS]
    parser = argparse.ArgumentParser(prog="python -m benchmarks", description=DESCRIPTION)
    parser.add_argument("names", nargs="*", metavar="name", help=f"some of: {', '.join(names)}")
    parser.add_argument("--all", action="store_true", help="run the long suite, which takes about two hours")
    parser.add_argument("--list", action="store_true", help="say what each benchmark measures, and stop")
    parser.add_argument("--quick", action="store_true", help="a short smoke run, whose figures mean little")
    parser.add_argument(
        "--runs",
        type=int,
        default=None,
        help="rounds of a long benchmark (default 3; for headline figures: 7; quick: 1)",
    )
    parser.add_argument(
        "--publish",
        action="store_true",
        help="run the long suite, or the named benchmarks, and update the saved results and the published pages",
    )
    parser.add_argument("--render", action="store_true", help="measure nothing: use the saved results")
    parser.add_argument("--json", type=Path, metavar="FILE", help="save the figures; other benchmarks in FILE are kept")
    parser.add_argument(
        "--markdown", type=Path, metavar="FILE", help="write the published pages to FILE, with these figures"
    )
    parser.add_argument("--picture", type=Path, metavar="FILE", help="draw the writes (.svg or .png; needs matplotlib)")
    parser.add_argument("--without", action="append", default=[], choices=PEERS, help="leave out a compared system")
    parser.add_argument("--directory", type=Path, help="where the nodes keep their files (default: a temporary one)")
    add_flags(parser)
    found = parser.parse_args(argv)
    for name in found.names:
        if name not in names:
            parser.error(f"no benchmark is called {name!r}: try --list")
    if found.all and found.names:
        parser.error("give either names or --all")
    if found.runs is not None and found.runs < 1:
        parser.error("--runs must be at least 1")
    if found.publish:
        if found.quick or found.json or found.markdown or found.picture:
            parser.error("--publish can't be combined with --quick, --json, --markdown or --picture")
        found.json = page.RESULTS
        found.picture = page.PICTURE
    if found.render and (found.names or found.all or not (found.json and found.json.is_file())):
        parser.error("--render takes neither names nor --all, and needs --publish or the --json of an earlier run")
    for name in ("json", "markdown", "picture"):
        file: Path | None = getattr(found, name)
        if file is not None and (file.is_dir() or not file.parent.is_dir()):
            parser.error(f"--{name} {file}: must be a file in an existing directory")
    if found.json and found.json.exists() and not has_results(found.json):
        advice = "Restore it with Git" if found.publish else "Repair it, or name another file"
        parser.error(f"{found.json} has no benchmark results, or is damaged. {advice}")
    if found.picture and found.picture.suffix not in FORMATS:
        parser.error(f"--picture {found.picture}: must end in {' or '.join(FORMATS)}")
    if found.directory:
        check_directory(parser, found.directory)
    if not (found.names or found.all or found.publish or found.render):
        has_workload = any(getattr(found, flag) is not None for flag in FLAGS)
        found.names = ["latency"] if has_workload else ["latency", "calls"]
    found.workload = workload_of(parser, found, only_latency=set(found.names) == {"latency"})
    return found


def chosen_by(options: argparse.Namespace) -> list[Benchmark]:
    if not options.names:
        return [each for each in BENCHMARKS if each.published]
    return [each for each in BENCHMARKS if each.name in options.names]


def rounds_of(benchmark: Benchmark, options: argparse.Namespace) -> int:
    if not benchmark.repeated:
        return 1
    if options.runs:
        return int(options.runs)
    if options.quick:
        return 1
    is_headline = benchmark.name in page.benchmarks_of(page.TABLES["headlines"]).values()
    return 7 if is_headline else 3


def default_directory() -> Path:
    """Return the temporary directory, or the repository's if that one is in memory, where syncing costs nothing."""
    temporary = Path(tempfile.gettempdir())
    return ROOT if file_system(temporary) == "tmpfs" and os.access(ROOT, os.W_OK) else temporary


def run(benchmark: Benchmark, settings: Settings, runs: int, progress: Progress, label: str) -> Result:
    """Run all rounds of one benchmark. An error is recorded in the result, so that the other benchmarks still run."""
    result = Result(benchmark.name, benchmark.title, benchmark.compare, benchmark.against)
    rows: list[Row] = []
    start = perf_counter()
    try:
        for number in range(1, runs + 1):
            step = f"{label}, round {number} of {runs}" if runs > 1 else label
            progress.show(f"{step}: starting")
            for each in benchmark.measure(settings):
                if isinstance(each, Step):
                    step = f"{label}, {each.text}"
                    progress.show(step)
                elif isinstance(each, Row):
                    rows.append(each)
                    progress.show(f"{step}: {', '.join(labels_of(each))}")
                elif each.text not in (remarks := result.caveats if isinstance(each, Caveat) else result.notes):
                    remarks.append(each.text)
    except Exception as error:  # noqa: BLE001 -- shown in the report and by the exit status
        result.failed = f"{type(error).__name__}: {error}"
    finally:
        progress.clear()
    result.rows, result.runs = medians(rows)
    result.seconds = perf_counter() - start
    return result


def write(options: argparse.Namespace, saved: Saved) -> None:
    """Write the JSON file and the pages after each benchmark, so that an interrupted run keeps its results."""
    if options.json:
        save(saved, options.json)
    if options.publish:
        for path in page.PAGES:
            path.write_text(page.render(path.read_text(encoding="utf-8"), saved), encoding="utf-8")
    if options.markdown:
        text = "\n".join(path.read_text(encoding="utf-8") for path in page.PAGES)
        options.markdown.write_text(page.render(text, saved), encoding="utf-8")


def measure(options: argparse.Namespace, saved: Saved) -> bool:
    """Run the chosen benchmarks, and replace their results in `saved`. Returns whether all of them succeeded."""
    chosen = chosen_by(options)
    peers, left_out = present_peers(options.without) if any(each.compared for each in chosen) else ((), [])
    if options.publish:
        for name in saved.keys() - {each.name for each in BENCHMARKS}:
            del saved[name]  # the benchmark is gone, so its figures would never be renewed
    parent = (options.directory or default_directory()).resolve()
    progress = Progress()
    with tempfile.TemporaryDirectory(prefix="replidict-benchmarks-", dir=parent) as directory:
        settings = Settings(
            Path(directory), options.quick, peers, all_cases=not options.publish, workload=options.workload
        )
        about = {**describe(Path(directory), peers), "quick": options.quick, "left out": left_out}
        print(heading(about, parent), flush=True)
        for number, benchmark in enumerate(chosen, 1):
            runs = rounds_of(benchmark, options)
            label = f"{benchmark.name} ({number} of {len(chosen)})" if len(chosen) > 1 else benchmark.name
            result = run(benchmark, settings, runs, progress, label)
            result.about = {**about, "runs": runs}
            print("\n" + benchmark.report(result), flush=True)
            saved[result.name] = result.as_json()
            write(options, saved)
    return not any(saved[each.name]["failed"] for each in chosen)


def main(argv: Sequence[str] | None = None) -> int:
    options = arguments(argv)
    if options.list:
        for each in BENCHMARKS:
            print(f"{each.name:14}{each.title}{'' if each.published else ' (not in --all)'}")
        return 0
    exit_on_signals()
    if options.picture and (undrawable := no_picture()):
        print(undrawable)
        options.picture = None
    saved = load(options.json) if options.json else {}
    succeeded = options.render or measure(options, saved)
    write(options, saved)
    if options.picture and "writes" in saved and saved["writes"]["rows"]:
        draw(saved["writes"], options.picture)
    return 0 if succeeded else 1


if __name__ == "__main__":
    # Without cached bytecode, every node would compile its modules, which adds to its startup time and its memory.
    os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
    sys.exit(main())
