"""The generator of the tables and the chart in docs/reference/benchmarks.md."""

import re
import runpy
import unittest
from pathlib import Path
from types import SimpleNamespace
from xml.etree import ElementTree

ROOT = Path(__file__).resolve().parents[2]
tables = SimpleNamespace(**runpy.run_path(str(ROOT / "scripts/bench-tables")))
PAGE = "<!-- results: dns -->\nold\n<!-- end -->\nMethod.\n<!-- results: scale-plain -->\nold\n<!-- end -->\n"
MISSING = {"group": "scale-plain", "name": "Kubernetes", "why": "3 of 9 bound", "peer_timed_out": False}


def report(group, options):
    run = {"commit": "1a2b", "program_commits": {"trellis": "1a2b"}, "profile": "release", "cores": 2}
    run.update(started="2026-01-02T03:04:05Z", options=dict(options), environment={}, finished=True)
    row = {"group": group, "name": "rate", "value": 1863.4, "unit": "/s", "spread": {"runs": 3, "min": 0.12345, "max": 2000}}
    row.update(peer="a | <b>", peer_value=521, ratio=3.5766, aim="ratio >= 6", met=False)
    return {"run": run, "results": [row], "missing": []}


def reports():
    return report("dns", tables.BENCH_OPTIONS), report("scale-plain", {**tables.SCALE_OPTIONS, **tables.SHOWN_OPTIONS})


class BenchTables(unittest.TestCase):
    def test_replaces_only_the_tables(self):
        page = tables.rewrite(PAGE, *reports())
        self.assertIn(r"| rate | 1,863/s | 0.123 to 2,000 | 521/s (a \| \<b>) | 3.58 |", page)
        self.assertNotRegex(page, "Target|missed|≥")
        self.assertIn("\n`make bench-scale` at 1a2b, 2 cores, 2026-01-02.\n", page)
        self.assertIn("\nMethod.\n", page)
        self.assertNotIn("old", page)
        self.assertEqual(tables.rewrite(page, *reports()), page)

    def test_leaves_out_a_maximum_that_the_range_shows(self):
        bench = reports()[0]
        bench["results"].append({**bench["results"][0], "name": "rate, max", "value": 2000})
        page = tables.rewrite(PAGE, bench)
        self.assertIn("0.123 to 2,000", page)
        self.assertNotIn("rate, max", page)

    def test_a_similar_row_is_shown_only_if_it_is_a_loss(self):
        for ratio, is_shown in [(3.0, False), (0.5, True)]:
            bench = reports()[0]
            bench["results"].append({**bench["results"][0], "name": "API writes, 256 clients", "ratio": ratio})
            self.assertEqual("256 clients" in tables.rewrite(PAGE, bench), is_shown)

    def test_a_later_run_replaces_only_its_own_tables(self):
        first, later = reports(), reports()[0]
        later["run"].update(commit="ffff", program_commits={})
        later["results"][0]["value"] = 7
        page = tables.rewrite(tables.rewrite(PAGE, *first), later)
        self.assertRegex(page, r"(?s)\| 7/s .*`make bench` at ffff.*Method.*\| 1,863/s .*`make bench-scale` at 1a2b")
        self.assertEqual(page, tables.rewrite(PAGE, *first, later))

    def test_a_later_run_replaces_one_of_another_duration(self):
        first, later = reports()[0], reports()[0]
        later["run"]["options"]["churn-duration"] = 1500
        page = tables.rewrite(PAGE, first, later)
        self.assertEqual(page.count("| rate |"), 1)
        self.assertIn("`make bench ARGS='--churn-duration 1500'` at 1a2b", page)

    def test_names_a_release_instead_of_its_commit(self):
        bench = reports()[0]
        bench["results"][0]["peer"] = "1df8cd4e"
        self.assertIn("521/s (release 0.3)", tables.rewrite(PAGE, bench))

    def test_refuses_half_of_a_table(self):
        with self.assertRaisesRegex(tables.Refused, "no results for idle, in one table with dns"):
            tables.rewrite(PAGE.replace("dns", "dns idle"), *reports())

    def test_a_skipped_group_keeps_its_table(self):
        bench = reports()[0]
        bench["missing"].append(MISSING)
        with self.assertRaisesRegex(tables.Refused, "not measured"):
            tables.rewrite(PAGE, bench)
        self.assertEqual(tables.rewrite(PAGE, bench, skip=["scale-plain"]), tables.rewrite(PAGE, reports()[0]))
        with self.assertRaisesRegex(tables.Refused, "no group scale"):
            tables.rewrite(PAGE, bench, skip=["scale"])

    def test_a_separate_run_of_kubernetes_is_not_compared(self):
        ours, theirs = reports()[1], reports()[1]
        ours["run"]["options"].update(systems=["trellis"])
        ours["results"][0].update(peer=None, peer_value=None, ratio=None, met=None)
        theirs["run"]["options"].update(systems=["kubernetes"], nodes=[1000])
        theirs["results"] = [{**ours["results"][0], "name": "rate, Kubernetes", "value": 100, "aim": "-"}]
        page = tables.rewrite(PAGE, ours, theirs)
        self.assertIn("| rate | 1,863/s | 0.123 to 2,000 |  |\n| rate |  |  | 100/s (Kubernetes, 3 API servers) |\n\n", page)
        self.assertIn("`make bench-scale ARGS='--nodes 1000 --systems kubernetes'` at 1a2b", page)
        self.assertIn("| Compared with |\n|---|---|\n| rate | 100/s (Kubernetes", tables.rewrite(PAGE, theirs))

    def test_a_duplicate_figure_is_left_out(self):
        bench, scale = reports()
        bench["results"].append({**bench["results"][0], "name": "REST, PSS of an idle member"})
        self.assertEqual(tables.rewrite(PAGE, bench, scale), tables.rewrite(PAGE, *reports()))

    def test_an_everyday_command_has_one_line(self):
        bench = report("everyday", tables.BENCH_OPTIONS)
        row = {**bench["results"][0], "unit": "s", "peer": "Kubernetes"}
        bench["results"] = [
            {**row, "name": name, "value": ours, "peer_value": theirs, "ratio": ours / theirs}
            for name, ours, theirs in [
                ("cp", 1, 4),
                ("cp, client's CPU", 0.1, 2),
                ("cp, with kubectl", 8, 4),
                ("cp, with kubectl, client's CPU", 2, 2),
                ("helm", 2, 5),
                ("helm, client's CPU", 1, 1),
            ]
        ]
        page = tables.rewrite(PAGE.replace("dns", "everyday"), bench)
        cp = "| cp | 1 s | 4 s (Kubernetes) | 0.25 | 8 s | 2 | 10%, 25%, 50% |"
        self.assertIn(f"---|\n{cp}\n| helm | 2 s | 5 s (Kubernetes) | 0.4 |  |  | 50%, 20% |\n\n", page)
        self.assertEqual(list(tables.chart_sections(page)["Other losses"]), ["cp, with kubectl"])

    def test_a_peer_that_timed_out_is_a_result(self):
        bench, scale = reports()
        scale["missing"].append({**MISSING, "peer_timed_out": True})
        scale["results"][0].update(peer=None, peer_value=None, ratio=None, met=None)
        self.assertIn("2,000 |  |\n| Kubernetes |  |  | 3 of 9 bound |", tables.rewrite(PAGE, bench, scale))

    def test_refuses_what_is_not_a_finished_release_run(self):
        for reason, spoil in [
            ("profile is 'debug'", lambda r: r["run"].update(profile="debug")),
            ("without a commit", lambda r: r["run"].update(commit=None)),
            ("trellis is from ffff", lambda r: r["run"].update(program_commits={"trellis": "ffff"})),
            ("numbers of cores", lambda r: r["run"].update(cores=8)),
            ("did not finish", lambda r: r["run"].update(finished=False)),
            ("not at its default", lambda r: r["run"]["options"].update(quick=True, replicas=10)),
            ("a part of a group", lambda r: r["run"]["options"].update(only=["everyday/cp"])),
            ("TRELLIS_PATIENCE was set", lambda r: r["run"].update(environment={"TRELLIS_PATIENCE": "5"})),
            ("not measured: Kubernetes", lambda r: r["missing"].append(MISSING)),
            ("nothing was measured", lambda r: r["results"].clear()),
            ("no table for: new", lambda r: r["results"][0].update(group="new")),
            ("malformed field", lambda r: r["results"][0].update(value=None)),
        ]:
            for side in range(2):
                both = reports()
                spoil(both[side])
                with self.subTest(reason, side=side), self.assertRaisesRegex(tables.Refused, reason):
                    tables.rewrite(PAGE, *both)

    def test_refuses_an_unclosed_marker(self):
        with self.assertRaisesRegex(tables.Refused, "unclosed"):
            tables.rewrite(PAGE.replace("<!-- end -->", "", 1), *reports())

    def test_the_page_has_one_place_for_each_group(self):
        groups = re.findall(r'^    \("([a-z-]+)", ', (ROOT / "lab/bench/src/lib.rs").read_text(), flags=re.M)
        groups += re.findall(r'"(scale-[a-z-]+)"', (ROOT / "lab/bench/src/scale/workload.rs").read_text())
        blocks = tables.BLOCK.findall((ROOT / "docs/reference/benchmarks.md").read_text())
        self.assertCountEqual([group for names, _ in blocks for group in names.split()], ["startup", *groups])


class Readme(unittest.TestCase):
    readme, page = tables.README.read_text("utf-8"), tables.PAGE.read_text("utf-8")

    def test_the_readme_shows_the_published_tables(self):
        self.assertLessEqual(len(tables.HEADLINES), 8)
        is_current = self.readme == tables.with_headlines(self.readme, self.page)
        self.assertTrue(is_current, "run: make bench-tables ARGS=--chart-only")

    def test_both_sides_of_a_row_come_from_one_row_of_the_report(self):
        bench = report("nomad", tables.BENCH_OPTIONS)
        row = {**bench["results"][0], "name": "worker killed", "unit": "s"}
        bench["results"] = [{**row, "value": 3, "peer": "defaults", "peer_value": 30}]
        with self.assertRaisesRegex(tables.Refused, "no figure.*tuned"):
            tables.with_headlines(self.readme, tables.rewrite(self.page, bench))
        bench["results"].append({**row, "value": 4, "peer": "a | tuned", "peer_value": 5})
        readme = tables.with_headlines(self.readme, tables.rewrite(self.page, bench))
        self.assertIn("| worker killed | 3 s | 30 s (defaults) |", readme)
        self.assertIn(r"| 4 s | 5 s (a \| tuned) |", readme)

    def test_the_page_shows_the_causes_of_disk_writes_and_the_readme_their_total(self) -> None:
        bench = report("in-use", tables.BENCH_OPTIONS)
        row = {**bench["results"][0], "unit": "MB", "value": 200, "peer": "Kubernetes", "peer_value": 800, "ratio": 0.25}
        bench["results"] = [{**row, "name": f"one node in use, {what}"} for what in ("anonymous memory", "disk writes an hour")]
        bench["results"].append({**row, "name": "of those writes, Raft log", "value": 70, "peer": None, "ratio": None})
        page = tables.rewrite(self.page, bench)
        self.assertIn("| of those writes, Raft log | 70 MB |", page)
        readme = tables.with_headlines(self.readme, page)
        self.assertIn("disk writes an hour | 200 MB | 800 MB (Kubernetes) | 4 times smaller |", readme)

    def test_ratios_are_written_as_people_say_them(self) -> None:
        for figure, ratio, words in [
            ("1.29 s", "0.0664", "15 times faster"),
            ("3 s", "1,200", "1200 times slower"),
            ("1,522/s", "4.98", "5 times faster"),
            ("90 MB/s", "0.5", "2 times slower"),
            ("27.4 MB", "0.169", "5.9 times smaller"),
            ("2 GB", "1.36", "1.4 times larger"),
            ("5 ms", "0.97", "about the same"),
            ("34.2 MB", "", ""),
        ]:
            with self.subTest(figure):
                self.assertEqual(tables.in_words({"Trellis": figure, "Ratio": ratio}), words)


def bars(*rows):
    """The style, left edge and width of each bar, and the texts, in the chart of these (name, unit, ratio)."""
    bench = reports()[0]
    bench["results"] = [{**bench["results"][0], "name": name, "unit": unit, "ratio": ratio} for name, unit, ratio in rows]
    chart = ElementTree.fromstring(tables.chart(tables.rewrite(PAGE, bench)))
    found = [(bar.get("class"), float(bar.get("x")), float(bar.get("width"))) for bar in chart.findall("{*}rect[@x]")]
    return found, [text.text for text in chart.findall("{*}text")]


class Chart(unittest.TestCase):
    def test_a_higher_rate_wins_and_a_longer_time_loses_on_the_same_scale(self):
        (win, loss), texts = bars(("DNS queries", "/s", 4), ("backup of 1 MiB", "s", 4))
        self.assertEqual(loss, ("worse", win[1] - win[2], win[2]))
        self.assertEqual(win[0], "better")
        self.assertEqual(texts.count("4.0×"), 2)

    def test_a_loss_cannot_be_left_out(self):
        found, texts = bars(("a win", "s", 0.5), ("a tie", "s", 1.04), ("a loss", "Gbit/s", 0.9))
        self.assertEqual([style for style, _, _ in found], ["worse"])
        self.assertIn("a loss (a | <b>)", texts)

    def test_the_published_chart_shows_the_published_tables(self):
        page = ROOT / "docs/reference/benchmarks.md"
        is_current = page.with_suffix(".svg").read_text("utf-8") == tables.chart(page.read_text("utf-8"))
        self.assertTrue(is_current, "run: make bench-tables ARGS=--chart-only")
