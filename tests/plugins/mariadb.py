"""Checks a MariaDB database with its data in /data and its log in /log, prints the result, and then writes without end.

Apart from paths, the server has its built-in defaults, with which it opens its files with O_DIRECT."""

import random
import subprocess
import time
from pathlib import Path

ACCOUNTS = 20000
OPTIONS = ["--no-defaults", "--datadir=/data/db", "--innodb-log-group-home-dir=/log", "--tmpdir=/data"]
CLIENT = ["/usr/bin/mariadb", "--no-defaults", "--socket=/data/socket", "--user=root", "--batch", "--skip-column-names"]


def query(statements: str) -> str:
    return subprocess.run(CLIENT, input=statements, check=True, stdout=subprocess.PIPE, text=True).stdout.strip()


def main() -> None:
    is_new = not Path("/data/db").exists()
    if is_new:
        subprocess.run(["/usr/bin/mariadb-install-db", *OPTIONS, "--auth-root-authentication-method=normal"], check=True)
    server = subprocess.Popen(["/usr/sbin/mariadbd", *OPTIONS, "--socket=/data/socket", "--skip-networking"])
    while subprocess.run([*CLIENT, "--execute=select 1"], capture_output=True, check=False).returncode != 0:
        if server.poll() is not None:
            raise SystemExit("the server has ended")
        time.sleep(0.2)
    if is_new:
        query(f"""create database bank; use bank; create table transfers (id serial);
            create table accounts (id int primary key, balance int, filler text, key (balance));
            insert into accounts select seq, 0, repeat(md5(seq), 30) from seq_0_to_{ACCOUNTS}""")
    *statuses, total, count = query(
        "use bank; check table accounts, transfers extended; select sum(balance) from accounts; select count(*) from transfers"
    ).splitlines()
    print(f"checked: {[line.split()[-1] for line in statuses]} {total}, transactions: {count}", flush=True)
    with subprocess.Popen([*CLIENT, "bank"], stdin=subprocess.PIPE, text=True) as client:
        while client.poll() is None:
            changes = (f"update accounts set balance = balance + {n} where id = {random.randrange(ACCOUNTS)};" for n in (1, -1))
            print("begin;", *changes, "insert into transfers values (); commit;", file=client.stdin, flush=True)
            # The buffer pool of this small database would otherwise write no page for hours.
            if random.random() < 0.01:
                print("flush tables accounts, transfers for export; unlock tables;", file=client.stdin, flush=True)
            time.sleep(0.02)


main()
