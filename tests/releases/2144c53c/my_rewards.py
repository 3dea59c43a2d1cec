def rare(responses):
    return [float(len(response) % 5 == 0) for response in responses]
