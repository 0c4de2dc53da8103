"""What is particular to MySQL and MariaDB. Begin with `dialect.py`, through which the rest of the store reaches all of it.

* Connections: `engine.py`, `options.py` and `pipeline.py`. Only these import PyMySQL.
* Tables: `tables.py` and `ddl.py`. `signs.py` looks for lost data.
"""
