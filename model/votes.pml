/* votes: the vote of a node that has lost its data since (R2, R6).
 *
 * a holds a lease, and extends it on the nodes that it reaches. b asks all nodes once. Two nodes may
 * lose their data at any moment. Such a node grants nothing to b, and gives the key back to a. Its
 * earlier vote for b may still be in b's round.
 *
 * b counts its votes as they are only within PROMPT ticks. Later, it asks the nodes that have
 * granted whether they still have its key. The node gives the key back to a only after DELAY ticks,
 * so that a prompt round is over before a's key can have expired elsewhere.
 *
 * b's TTL is so long that its keys do not expire here. Time is in ticks, on one clock for all.
 *
 * Claim: a and b never believe at the same time that they hold the key.
 */

#define N 3
#define NEED 2
#define TTL 4     /* of a */
#define WINDOW 3  /* of a */
#define PROMPT 3

/* The right rule, and wrong ones. */
#define RIGHT        0
#define NO_CONFIRM   1  /* b counts its votes however old they are */
#define AT_ONCE      2  /* the node gives the key back at once, however short a's TTL is */
#define LATE_GRANTER 3  /* a node that grants while b confirms its votes counts as well */
#define CANARY       4  /* the right rule, with the claim that the key is never given back */
#ifndef VARIANT
#define VARIANT RIGHT
#endif

#if VARIANT == AT_ONCE
#define DELAY 0
#else
#define DELAY (PROMPT - (TTL - WINDOW))
#endif

#define FREE 0
#define A 1
#define B 2
byte owner[N];
byte life[N];     /* ticks until a key of a expires */
bit  lost[N];     /* the node has lost its data */
byte waited[N];   /* ticks since then, up to DELAY */

byte window;      /* ticks for which a believes to hold the key */

#define RESTING    0
#define ASKING     1
#define CONFIRMING 2
#define HOLDING    3
byte phase;       /* of b */
byte age;         /* ticks since its round began, up to PROMPT + 1 */
bit  granted[N];  /* votes */
bit  asked[N];    /* nodes that were asked to confirm their vote */
bit  confirmed[N];

hidden byte i;

#define COUNT(set) (set[0] + set[1] + set[2])

inline tick() {
  for (i : 0 .. N-1) {
    if
    :: owner[i] == A && life[i] > 1 -> life[i]--
    :: owner[i] == A && life[i] == 1 -> life[i] = 0; owner[i] = FREE
    :: else
    fi;
    waited[i] = (lost[i] && waited[i] < DELAY -> waited[i] + 1 : waited[i])
  }
  window = (window > 0 -> window - 1 : 0);
  age = (phase == ASKING && age <= PROMPT -> age + 1 : age)
}

inline hold() {
  phase = HOLDING;
  assert(window == 0)
}

inline grant(n) {
  owner[n] = B;
  granted[n] = 1;
  if
  :: phase == CONFIRMING -> asked[n] = (VARIANT == LATE_GRANTER)
  :: phase == ASKING && COUNT(granted) >= NEED && (age <= PROMPT || VARIANT == NO_CONFIRM) -> hold()
  :: phase == ASKING && COUNT(granted) >= NEED && age > PROMPT && VARIANT != NO_CONFIRM ->
     phase = CONFIRMING;
     for (i : 0 .. N-1) { asked[i] = granted[i] }
  :: else
  fi
}

inline confirm(n) {
  confirmed[n] = 1;
  if
  :: COUNT(confirmed) >= NEED -> hold()
  :: else
  fi
}

/* a extends its lease on the nodes m and n, at once. */
#define EXTEND(m, n) \
  :: d_step { window > 0 && owner[m] == A && owner[n] == A -> \
              life[m] = TTL; life[n] = TTL; window = WINDOW; assert(phase != HOLDING) }

#define STEPS(n) \
  :: d_step { (phase == ASKING || phase == CONFIRMING) && !granted[n] && owner[n] == FREE && !lost[n] -> grant(n); skip } \
  :: d_step { phase == CONFIRMING && asked[n] && !confirmed[n] && owner[n] == B -> confirm(n); skip } \
  :: d_step { !lost[n] && COUNT(lost) < 2 -> lost[n] = 1; owner[n] = FREE; life[n] = 0 } \
  :: d_step { window > 0 && owner[n] == FREE && (!lost[n] || waited[n] == DELAY) -> \
              owner[n] = A; life[n] = TTL; assert(VARIANT != CANARY || !lost[n]) }

active proctype world() {
  d_step {
    for (i : 0 .. NEED-1) { owner[i] = A; life[i] = TTL }
    window = WINDOW
  }
end:
  do
  :: d_step { tick(); skip }
  :: d_step { phase == RESTING -> phase = ASKING }
  EXTEND(0, 1) EXTEND(0, 2) EXTEND(1, 2)
  STEPS(0) STEPS(1) STEPS(2)
  od
}
