"""Compares the `trellis` CLI with kubectl. See `run-commands`."""
