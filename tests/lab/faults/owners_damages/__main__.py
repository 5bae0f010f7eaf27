"""Prints the table of the logs that are named."""

import sys

from tests.lab.faults.owners_damages import outcomes

print(outcomes.summary([each for log in sys.argv[1:] for each in outcomes.read(log)]), end="")
