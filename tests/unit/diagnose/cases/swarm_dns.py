"""Tasks whose names an Engine has forgotten."""

from tests.unit.diagnose.cases import Case

DB = {"service": "shop_db", "node": "worker1", "network": "shop_inner"}
WEB = {**DB, "service": "shop_web"}
CASES = (
    Case("one", "swarm.names", "running tasks of shop_db", {"swarm.names": [DB]}),
    Case("two", "swarm.names", "of shop_db and 1 more", {"swarm.names": [WEB, DB, WEB]}),
)
