"""The clusters and sets of machines on which tests begin."""
