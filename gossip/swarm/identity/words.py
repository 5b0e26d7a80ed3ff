"""The word list for recovery phrases: 2,048 common words of 4 to 8 letters. No two share their first four letters."""

_TEXT = """
about above absent absorb abundant accent accident account accurate achieve acid acorn acoustic acre across actor
actual adapt address adequate adjust admire adopt adult advance advice aerial affair afford afraid after again agency
agile agree ahead aircraft airport aisle alarm album alert algebra alike alloy almond alone alpine already also
altitude always amateur amazing amber ambition amuse anchor ancient angle animal ankle annual another answer antelope
anthem anvil anybody apart apology appear apple approve apricot apron aquarium arch arctic arena argue armchair aroma
around arrange arrow article ascend ashore aside asleep aspect assist astonish athlete atlas atom attend attic auction
audience august aunt author autumn avenue average avocado avoid awake award away awesome awkward axis azure baby
bachelor bacon badge bagel baggage baker balance bamboo banana bank barber bargain barley barn barrel basic basket
battery beagle beaver become bedroom beech beetle before begin behave behind believe belong belt bench benefit beside
between beyond bicycle billion biology birch bird birthday biscuit bishop bison bitter blade blanket bless blind
blizzard blonde blossom blouse board body bonfire bonus boot border borrow bossy botany bottle boulder bounce bouquet
bowl boxer bracelet branch brave bread breeze bridge bright bring brisk broccoli bronze brook brother brush bubble
bucket budget buffalo build bulk bundle burger burrow burst bushel business busy buyer buzz cabbage cabin cactus cafe
calcium calendar calm camel camp canal candle canoe canvas canyon capable capital captain caravan cargo carnival carpet
carrot carve cash casual catalog cattle caution cedar ceiling celery cellar cement census center ceramic cereal certain
chain chalk champion chance chapter charm chase cheap check cheddar cheer chemist cherry chess chew chicken chief child
chimney choice choose chorus chowder chrome chuckle chunk church cider cinema cinnamon circle citizen citrus city civil
claim clarinet class clay clean clerk clever click client cliff climb clinic clip cloak close cloth cloud clover clown
club clumsy coach cobalt cobbler coconut code coffee coin color colt column comb comedy comfort comic common compass
concert condor confirm congress connect consider contact convince copper copy coral cord corridor cosmic cottage cougar
count couple course cousin cowboy coyote cozy crab cradle craft crane crater crayon cream credit creek crescent crew
cricket crimson crisp critic crocus crop cross crowd cruise crumb crunch crust crystal cucumber culture cunning
cupboard curator curious curl current curtain curve cushion custom cute cycle cylinder cymbal daffodil daily daisy
dance daring dark dash data daughter daylight dazzle debate debut decade december decide declare decorate deep deer
defend define degree delay delegate deliver delta demand denim dense dentist depart depend depth deputy describe desert
design desk dessert destiny detail detect develop device devote dial diamond diary dice dictate diesel diet differ
digital dignity dinner dinosaur diploma direct discover disk distance ditch divide dizzy doctor document dollar dolphin
domain domino donate donkey door dormant double dove dozen dragon drama draw dream dress dribble drift drink drive drop
drum dryer duck duet dugout duplex durable during duty dwarf dwell dynamic each eager eagle early earnest earring earth
easel easy echo eclipse ecology economy edge edit educate effect effort either elastic elbow elder electric elegant
element elephant elevator elite else embassy emblem embrace emerald eminent emotion emperor employ empty emulate enable
encore endless endure energy engine engrave enhance enjoy enlarge enormous enough enrich ensemble enter entire envelope
envy episode equal equip erase errand escape essay estate eternal ethics evening evidence evolve exact example excited
exercise exhibit exist exotic expand explore export express extend extra eyebrow eyelash fable fabric fact fade faint
fair faith falcon fall family famous fancy fantasy farewell fashion faucet fault feast february federal feeling feline
fence fennel fern fertile festival fetch fever fiber fiction field fierce fifteen figure film filter final find finger
finish firm first fiscal fish fitness five flag flame flannel flash flavor fleece flexible flicker flight flip float
flock floor flour flower fluent fluffy flute flying foam focus foggy foil follow font food football force forest forget
fork fortune forum forward fossil foster found fragile frame freckle free freight frequent fresh friend fringe frog
frost frown frozen fruit fuel function funny furnace furry fuse future gadget galaxy gallery garage garden garlic
garment gather gauge gaze gecko gender general genius gentle genuine geology gesture getaway giant gift giggle ginger
giraffe girl give glacier glad glance gleam glimpse glitter globe gloomy glory glossy glow glue goal goat goblet goggle
gondola good goose gorgeous gorilla gospel gossip govern gown grain grand grape grass gravity great green grill grip
grocery groom ground grove growth guard guess guide guitar gulf gumdrop guru gutter gymnast habit hair half halo hammer
hamster hang happy harbor harmony harness harp harvest hasty hatch haul hawk hazel heart heavy hedge height helium
hello helmet help herald herd hesitate hickory hidden high hike hinge hint hippo history hobby hockey hold holiday
hollow honest hook hope horizon horn horse hospital host hotel hover however huddle huge hull human humor hundred
hungry hurdle hurry husband hush husky hybrid hydrogen hygiene hymn iceberg icicle icon idea identify idle igloo ignite
ignore illusion image imitate immense impact imply import impress inch include income increase indeed indigo indoor
industry infant inform inhabit inherit initial inject inland innocent input inquire insect inside inspire install
intact interest into invent invite inward iris iron island isolate issue italic item ivory jacket jaguar jasmine jazz
jealous jeans jelly jersey jewel jigsaw jogging join joke jolly journey joyful judge juggle juice july jump june jungle
junior just juvenile kangaroo karate kayak keen kernel kettle keyboard kick kidney kilogram kimono king kiosk kitchen
kite kitten kiwi knee knight knit knob knock koala label labor lace ladder lady lagoon lamb land language lantern
laptop large laser latitude laugh launch lava lavender lawn lawyer lazy leaf league leap learn leather leave lecture
left legal legend leisure lemon length lens leopard lesson letter level liberty library license lichen life lilac lily
limit link lion lipstick liquid list liter little lizard llama loan lobster locust lodge loft logic lonely loop loose
lotion lotus loud lounge love loyal lucky luggage lullaby lunar lung lupine luxury lyric machine madam magazine magic
magnet mahogany maid maize major make mallet mammal manage mandarin mango manner mansion manual maple marathon marble
margin marine market maroon marsh marvel mascot mask mason master material matter mature maximum maybe mayor meadow
mean measure mechanic medium meet mellow melody member memory mention menu merchant merge merit merry message metal
meteor method metro middle midnight might migrate milk mimic mineral mingle minimum minor mint minute miracle mirror
mischief misty mitten mixer mixture mobile model modify moist moment monday money monitor month moon mops moral more
morning mosaic mother motor mountain mouse movie mower much muddy muffin mule multiply mumble muscle museum mushroom
music must mutual muzzle myself mystery myth name napkin narrow nation nature naval navigate navy nebula necklace
nectar need negative neighbor neither neon nephew neptune nerve network neutral never newborn next nickel nimble nine
noble nobody noise nomad nominee noodle normal north nose notable notebook nothing notice novel nudge number numeral
nurse nutmeg nutrient nylon oasis oatmeal obey object oblige observe obstacle obtain obvious occasion occupy ocean
octagon october offer office often olive olympic omelet omit once onion online only onward opal open opera opinion
opossum oppose optical oracle orange orbit orchard order ordinary organ orient origin ornament orphan osprey ostrich
otter outcome outdoor outfit outlet outside oval owner oxygen oyster ozone pacific paddle pail palace palm panda panel
panic panther papaya paper parade parcel pardon parent park parrot parsley partner pass pasta path patient patrol
pattern pause pave pavilion peace peak peanut pebble pecan pedal peel pelican pencil penguin penny people pepper
perfect perhaps period permit person petition petunia phantom pharmacy phone photo phrase physics piano pickle picnic
picture piece pier pigeon pillow pilot pink pioneer pipe pitch pixel pizza plain planet plaster plate play pleasant
plenty pliers plow pluck plum plunge plural pocket podium poem point polar pole police pollen pond pony pool popcorn
popular porridge positive possible post potato pottery pouch poultry powder practice prairie precious predict prefer
prepare present pretty prevent pride primary prince prior prism private prize probable process produce profit program
project promise proper prosper protect proud provide prune public pudding pull pulse pump punch pupil puppet purchase
pure purple push puzzle pyramid quaint quality quantity quart queen quench query quest quick quiet quince quiver quiz
quota rabbit raccoon rack radar radio raft raisin rally ramble ramp ranch random range rapid rare rascal rate rather
ratio raven ravine razor reach ready real reason rebuild recall receive recipe recline record recruit recycle reduce
reef refer reflect refresh refuge region regular rehearse reindeer rejoice relate release relief rely remain remedy
remind remote renew rent repair repeat reply report request rescue research reside respect result retire return reunion
reveal review reward rhyme rhythm ribbon rich riddle ridge rigid rinse ripple rise ritual rival river road roast robin
robot robust rocket rodeo roll romance roof rooster rope rotate rough route royal rubber ruby rudder rugby ruler runner
rural rustic saddle safari saint salad salmon salon salt salute sample sapphire sardine satin saturn sauce sausage
savanna save savor sawdust scale scarf scatter scene schedule scholar science scissors scoop score scout scrap screen
script sculptor season seat second secret section secure sedan seek segment select self semester seminar senator send
senior sense sentence separate sequel serene series sermon serve session settle seven sewing shake shallow shampoo
shape shawl sheep shelf sheriff shield shift shimmer shine shiver shoe short should shovel shred shrimp shrub shuffle
shut sibling sierra sieve sign silence silk silly silver similar simple since siphon siren sister situate sixteen size
skate sketch skill skin skip skirt skunk slab sled slender slide slight slim slipper slogan slope slumber small smart
smile smoke smooth snack snail snapshot sneeze snow snug soap soccer social sock soda sofa solar soldier solid solo
solution solve some sonata song soothe sorbet sorry sort soul sound source south souvenir spare speak special speed
spell sphere spice spider spinach spiral splash split sponge spoon spot spray spread spring sprout spruce square
squeeze squirrel stable stadium staff stage stair stamp stand stay steady steel stereo stew stick still stir stitch
stomach stool stop stove strange street strict strong student sturdy style subject submit subtle subway succeed such
sudden suede suffix sugar suggest suit sulfur summer sunday sunny super supply sure surface surprise surround survey
sushi suspend sustain swallow swan sweater sweet swift swim switch sword sycamore syllable symbol sympathy syrup system
tackle tactic tadpole talent tandem tape target tart task taste tavern taxi teacher team teapot tease teddy teenager
telegram tell temple tenant tennis term terrace text thank that theater theme theory thick thimble thing third thistle
thorn thought thread thrill throat thrush thumb thunder thursday ticket tidy tiger tight timber time timid tiny tired
tissue title toast today toddler toffee together token tolerant tomato tomorrow tone tongue tonight tooth topic topple
torch tornado tortoise toss total toucan tough tour toward towel town toyshop trace trade traffic trail travel tray
treasure trek trellis tremble trend triangle tribute trim trio triumph trolley trombone tropical trouble truck true
trumpet trunk trust truth tube tuesday tugboat tulip tumble tuna tundra tunnel turban turkey turn turtle tutor tuxedo
twelve twenty twice twig twilight twin twirl twist typhoon typical tyre umbrella umpire unable uncle uncover under undo
unfold uniform union unique unit universe unlock until unusual unwrap update upgrade uphill uplift upon upper upright
upset upstairs upward uranium urban urge useful usher usual utensil utility utmost vacant vaccine vacuum vague vain
valid valley valve vanilla vapor variety varnish vase vast vault vehicle veil velvet vendor venture venue veranda verb
verdict verify verse vertical vessel veteran viaduct vibrant vicinity victory video view vigor village vine vintage
viola virtue visible vista vital vivid vocal voice volcano volley volume vote voucher vowel voyage vulture waffle wage
wagon wait walk walnut walrus waltz wander want warbler wardrobe warm warrior watch water wavy wealth wear weasel
weather weave wedding week weigh welcome west wharf wheat wheel when where whether whimsy whirl whisper white whole
wide width wild will wing winter wire wisdom wish witness wizard wolf woman wonder wool world worm worth would woven
wrap wreath wren wrestle wrinkle wrist write wrong yacht yard yawn year yeast yellow yoga yogurt yolk young your youth
yoyo zebra zenith zephyr zero zigzag zinc zipper zodiac zoology zucchini
"""
WORDS = _TEXT.split()
