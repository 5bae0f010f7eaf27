"""A picture of what decides about a node, and what differs between two of them.

| file | |
|---|---|
| `picture.py` | what a picture and a difference are |
| `take.py` | takes one, by `machine.py`, `files.py`, `firewall.py` and `engine.py` |
| `album.py` | keeps the last picture and the way to it, for some weeks |
| `changes.py` | differences with all that is told of them, by the next three |
| `topics.py` | what a difference has to do with: names, disks, the network, … |
| `words.py` | a difference in one sentence |
| `take_back.py` | the commands that take one back |
| `siblings.py` | what nodes tell each other of theirs |

docs/decisions/0023-compare-with-when-it-was-well.md says why.
"""
