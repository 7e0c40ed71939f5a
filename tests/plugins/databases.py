"""Checks a PostgreSQL and an SQLite database in /data, prints the result, and then writes to both without end."""

import os
import random
import sqlite3
import subprocess
import time
from pathlib import Path

ACCOUNTS = 20000
# pgbench adds the same amount to an account, a teller and a branch, and records it in its history.
POSTGRES_CHECK = """select count(*), coalesce(sum(delta), 0) = all(array[(select sum(abalance) from pgbench_accounts),
    (select sum(tbalance) from pgbench_tellers), (select sum(bbalance) from pgbench_branches)]) from pgbench_history"""


def run(*command: str) -> str:
    return subprocess.run(command, check=True, stdout=subprocess.PIPE, text=True).stdout.strip()


def start_postgres() -> str:
    programs = max(Path("/usr/lib/postgresql").glob("*/bin"))
    os.environ.update(PATH=f"{programs}:/usr/bin", PGDATA="/data/postgres", PGHOST="/data", PGDATABASE="postgres", LC_ALL="C")
    is_new = not Path("/data/postgres").exists()
    if is_new:
        run("initdb", "--no-sync", "--wal-segsize=4")
    # The process ID in these files belongs to another container.
    for lock_file in ("/data/postgres/postmaster.pid", "/data/.s.PGSQL.5432.lock"):
        Path(lock_file).unlink(missing_ok=True)
    options = "-k /data -c listen_addresses= -c shared_buffers=1MB -c fsync=off"
    run("pg_ctl", "start", "--wait", "--timeout=300", "--log=/data/postgres.log", f"--options={options}")
    if is_new:
        run("pgbench", "--initialize", "--quiet")
    run("pg_amcheck", "--install-missing", "--heapallindexed", "--table=pgbench_*")
    return run("psql", "--tuples-only", "--no-align", "--command", POSTGRES_CHECK)


def open_sqlite() -> sqlite3.Connection:
    database = sqlite3.connect("/data/sqlite.db")
    database.executescript("""pragma journal_mode = wal; pragma synchronous = off; pragma wal_autocheckpoint = 20;
        create table if not exists accounts (id integer primary key, balance integer, filler blob);
        create index if not exists balances on accounts (balance);""")
    with database:
        database.executemany("insert or ignore into accounts values (?, 0, randomblob(1000))", ((i,) for i in range(ACCOUNTS)))
    return database


def transfer_money(database: sqlite3.Connection) -> None:
    with database:
        for amount in (1, -1):
            database.execute("update accounts set balance = balance + ? where id = ?", (amount, random.randrange(ACCOUNTS)))


def main() -> None:
    transactions, is_balanced = start_postgres().split("|")
    database = open_sqlite()
    (integrity,) = database.execute("pragma integrity_check").fetchone()
    total, changed = database.execute("select sum(balance), sum(balance != 0) from accounts").fetchone()
    print(f"checked: {is_balanced} {integrity} {total}, transactions: {transactions}, changed accounts: {changed}", flush=True)
    run("pgbench", "--no-vacuum", "--transactions=1")
    for _ in range(10):
        transfer_money(database)
    print("both databases have new transactions", flush=True)
    subprocess.Popen(["pgbench", "--no-vacuum", "--rate=30", "--time=3600"])
    while True:
        transfer_money(database)
        time.sleep(0.02)


main()
