# A task for lm-eval: the sums of held_out.jsonl, correct if the last number of the answer is. See docs/evaluate.md.
task: raft_arithmetic
dataset_path: json
dataset_kwargs: {data_files: {test: data/arithmetic/held_out.jsonl}}
test_split: test
output_type: generate_until
doc_to_text: "{{prompt}}"
doc_to_target: "{{answer}}"
generation_kwargs: {max_gen_toks: 24, until: [], do_sample: false}
filter_list:
  - name: last_number
    filter:
      - {function: regex, regex_pattern: '((?:(?<!\d)[-−])?(?:\d+(?:,\d{3})*(?:\.\d+)?|(?<!\d)\.\d+))', group_select: -1}
      - {function: take_first}
metric_list: # 1,005.0 and 1005 are equal
  - {metric: exact_match, aggregation: mean, higher_is_better: true, regexes_to_ignore: [',', '\.0+$']}
