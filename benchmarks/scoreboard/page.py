def write(record, path): return ""
def trials_table(record, cells): return "\n".join(f"{c.name} {record.get(c)}"[:900] for c in cells)
