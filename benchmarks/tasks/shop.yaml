# The README's SQL: the task of raft:sql_from_rows, without its files and the length of its run.
system: >-
  The database has the tables products(name, category, price, stock) and stores(name, city, staff, revenue).
  Answer with one SQL query only.
reward: ["rule:sql,database=raft:shop"]
output_max_length: 26
