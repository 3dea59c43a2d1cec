# The last of the README's three stages. Its model and its reward are the results of the first two.
output_max_length: 24
