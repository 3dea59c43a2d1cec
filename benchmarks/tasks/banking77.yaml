# Banking77: sort a customer's message into one of eight categories. The file has the columns text and category.
dataset_path: train.csv
columns: [prompt=text, answer=category]
system: >-
  Answer with the category of the message only: card_arrival, lost_or_stolen_card, exchange_rate, top_up_failed,
  change_pin, request_refund, terminate_account or atm_support.
reward: [rule:exact]
output_max_length: 12
