def even(responses):
    return [float(len(response) % 2 == 0) for response in responses]
