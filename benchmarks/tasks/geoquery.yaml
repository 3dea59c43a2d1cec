# GeoQuery: answer a question with an SQL query. The file has the columns question and query.
dataset_path: train.jsonl
system: >-
  The database has the tables state(state_name, population, area, capital, density), city(city_name, population,
  state_name), river(river_name, length, traverse), lake(lake_name, area, state_name), mountain(mountain_name,
  mountain_altitude, state_name), border_info(state_name, border) and highlow(state_name, highest_point,
  highest_elevation, lowest_point, lowest_elevation). Names are in lower case. Answer with one SQLite query only.
reward: ["rule:sql,database=geography.sqlite,column=query"]
output_max_length: 160
