# The model and the training settings of all tasks in this folder.
model_name_or_path: ibm-granite/granite-4.0-350m
use_lora: true
learning_rate: 5.0e-4
per_device_train_batch_size: 4
num_train_epochs: 1
