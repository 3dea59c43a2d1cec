def long(responses):
    return [float(len(response)) for response in responses]
